//! Numbered byte arrays, stored as pages. A page of zeros has no entry, so an array takes memory
//! only where it was written, and an update writes a few pages.
//!
//! ```text
//!  key                 value
//!  ├───────────────────┼───────────┤
//!  │ array 2 │ page 4  │ 128 bytes │
//!  ├───────────────────┼───────────┤
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{HEADER_KEY, OwnedEntries, SketchView};
use crate::rdb::{
    DecodeError,
    format::{RdbSink, put_long_string},
    module,
    native::ArgvSink,
    read::RdbReader,
};

/// A sketch whose arrays are larger is oversized ([`crate::rdb::is_oversized`]).
pub(in crate::types) const BYTES_MAX: u64 = 512 << 20;
pub(in crate::types) const PAGE_BYTES: usize = 128;
/// Page numbers have 32 bits.
pub(in crate::types) const ADDRESSABLE_BYTES: u64 = (PAGE_BYTES as u64) << 32;
/// The least memory that a stored page takes, with its record header and index entry.
const STORED_PAGE_BYTES: u64 = 160;
/// Maximum size of a `SCANDUMP` chunk.
pub(in crate::types) const DUMP_CHUNK_MAX: u64 = 16 << 20;
/// The size of a chunk from a snapshot, which a core stores in under a millisecond.
const LOAD_CHUNK_BYTES: usize = 64 << 10;
/// Bytes that are serialized at once.
const RDB_PIECE_BYTES: usize = 1 << 20;

type PageKey = [u8; 6];
type PageBytes = [u8; PAGE_BYTES];
const ZEROS: &PageBytes = &[0; PAGE_BYTES];

/// The stored pages of a sketch, and those that a command has changed.
pub(in crate::types) struct SparsePages<'a> {
    pub(in crate::types) stored: SketchView<'a>,
    changed: BTreeMap<PageKey, PageBytes>,
}

impl<'a> SparsePages<'a> {
    pub(in crate::types) const fn new(stored: SketchView<'a>) -> Self {
        Self { stored, changed: BTreeMap::new() }
    }

    pub(in crate::types) fn page(&self, array: usize, page: usize) -> &PageBytes {
        let key = page_key(array, page);
        self.changed.get(&key).unwrap_or_else(|| stored_page(&self.stored, key))
    }

    /// The array and the number of each page that may have data.
    pub(in crate::types) fn used_pages(&self) -> BTreeSet<(usize, usize)> {
        let mut keys: Vec<PageKey> = self.changed.keys().copied().collect();
        self.stored.for_each(|(key, _)| keys.extend(PageKey::try_from(key)));
        let decode = |[low, high, page @ ..]: PageKey| {
            (u16::from_le_bytes([low, high]).into(), u32::from_le_bytes(page) as usize)
        };
        keys.into_iter().map(decode).collect()
    }

    /// A cell of an array whose cells have `BYTES`, which must divide a page.
    pub(in crate::types) fn cell<const BYTES: usize>(
        &self,
        array: usize,
        index: usize,
    ) -> [u8; BYTES] {
        let per_page = PAGE_BYTES / BYTES;
        self.page(array, index / per_page).as_chunks().0[index % per_page]
    }

    pub(in crate::types) fn cell_mut<const BYTES: usize>(
        &mut self,
        array: usize,
        index: usize,
    ) -> &mut [u8; BYTES] {
        let per_page = PAGE_BYTES / BYTES;
        let key = page_key(array, index / per_page);
        let page = self.changed.entry(key).or_insert_with(|| *stored_page(&self.stored, key));
        &mut page.as_chunks_mut().0[index % per_page]
    }

    /// The bytes of a range, page by page.
    pub(in crate::types) fn slices(
        &self,
        array: usize,
        start: usize,
        len: usize,
    ) -> impl Iterator<Item = &[u8]> {
        page_ranges(start, len).map(move |(page, within)| &self.page(array, page)[within])
    }

    pub(in crate::types) fn read(&self, array: usize, start: usize, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len);
        self.slices(array, start, len).for_each(|slice| bytes.extend_from_slice(slice));
        bytes
    }

    pub(in crate::types) fn write(&mut self, array: usize, start: usize, mut bytes: &[u8]) {
        for (page, within) in page_ranges(start, bytes.len()) {
            let (part, rest) = bytes.split_at(within.len());
            if self.page(array, page)[within.clone()] != *part {
                self.cell_mut::<PAGE_BYTES>(array, page)[within].copy_from_slice(part);
            }
            bytes = rest;
        }
    }

    /// The memory that the changed pages take when they are stored.
    pub(super) fn changed_bytes(&self) -> u64 {
        self.changed.len() as u64 * STORED_PAGE_BYTES
    }

    /// The header, and the entries of the pages that differ from the stored ones.
    pub(in crate::types) fn into_changes(self, header: Vec<u8>) -> OwnedEntries {
        let mut entries = vec![(HEADER_KEY.to_vec(), header)];
        for (key, page) in self.changed {
            if page != *stored_page(&self.stored, key) {
                entries.push((key.to_vec(), if page == *ZEROS { Vec::new() } else { page.into() }));
            }
        }
        entries
    }

    /// Writes an array as a string of a module value.
    pub(in crate::types) fn write_rdb(&self, array: usize, len: usize, out: &mut dyn RdbSink) {
        module::begin_string(out);
        let pieces = |emit: &mut dyn FnMut(&[u8])| {
            for start in (0..len).step_by(RDB_PIECE_BYTES) {
                emit(&self.read(array, start, RDB_PIECE_BYTES.min(len - start)));
            }
        };
        // Compress for `DUMP` too: a nearly empty array takes almost no memory in the shard.
        let compresses = out.compresses().unwrap_or(true);
        put_long_string(out, len, &pieces, compresses);
    }

    /// Reads the result of [`rdb_string`]. It is never decompressed as a whole.
    pub(in crate::types) fn read_rdb(
        &mut self,
        array: usize,
        mut string: RdbReader<'_>,
    ) -> Result<(), DecodeError> {
        let mut start = 0;
        let read = string.string_pieces(|piece| {
            self.write(array, start, piece);
            start += piece.len();
        });
        read.ok_or(DecodeError::CONTENTS)
    }
}

/// Skips a string of a module value. Returns a reader for it, if it has this length.
pub(in crate::types) fn rdb_string<'r>(
    reader: &mut RdbReader<'r>,
    len: usize,
) -> Option<RdbReader<'r>> {
    module::expect_string(reader)?;
    let string = *reader;
    (reader.skip_string()? == len).then_some(string)
}

/// Emits `command key position data` for the header of a filter, and for the parts of its arrays
/// that are not zero. Each array is an RDB string.
pub(in crate::types) fn emit_chunks(
    [command, key, header]: [&[u8]; 3],
    arrays: Vec<RdbReader<'_>>,
    emit: ArgvSink<'_>,
) -> Option<()> {
    let (mut end, mut digits) = (1, itoa::Buffer::new());
    let mut result = emit(&[command, key, b"1", header]);
    for mut array in arrays {
        array.string_pieces(|mut rest| {
            let is_zero = |page: &[u8]| ZEROS.starts_with(page);
            while let Some(is_skipped) = result.and(rest.chunks(PAGE_BYTES).next()).map(is_zero) {
                let pages = rest.chunks(PAGE_BYTES).take(LOAD_CHUNK_BYTES / PAGE_BYTES);
                let run = pages.take_while(|page| is_zero(page) == is_skipped);
                let (chunk, after) = rest.split_at(run.map(<[u8]>::len).sum());
                (rest, end) = (after, end + chunk.len());
                if !is_skipped {
                    result = emit(&[command, key, digits.format(end).as_bytes(), chunk]);
                }
            }
        })?;
    }
    result
}

/// Maps a `SCANDUMP` position to one of the arrays of these sizes, an offset in it, and the bytes
/// remaining there. The first byte of the first array has position 1.
pub(in crate::types) fn locate(
    sizes: impl Iterator<Item = u64>,
    position: u64,
) -> Option<(usize, u64, u64)> {
    let mut offset = position.checked_sub(1)?;
    for (array, size) in sizes.enumerate() {
        if offset < size {
            return Some((array, offset, size - offset));
        }
        offset -= size;
    }
    None
}

fn page_key(array: usize, page: usize) -> PageKey {
    let mut key = [0; 6];
    key[..2].copy_from_slice(&(array as u16).to_le_bytes());
    key[2..].copy_from_slice(&(page as u32).to_le_bytes());
    key
}

fn stored_page<'a>(stored: &SketchView<'a>, key: PageKey) -> &'a PageBytes {
    stored.get(&key).map_or(ZEROS, |page| page.try_into().expect("a whole page"))
}

/// Splits a byte range into page numbers and ranges in those pages.
fn page_ranges(start: usize, len: usize) -> impl Iterator<Item = (usize, Range<usize>)> {
    let end = start + len;
    (start / PAGE_BYTES..end.div_ceil(PAGE_BYTES)).map(move |page| {
        let begin = page * PAGE_BYTES;
        (page, start.max(begin) - begin..end.min(begin + PAGE_BYTES) - begin)
    })
}

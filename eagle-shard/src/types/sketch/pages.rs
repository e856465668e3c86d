//! Numbered byte arrays, stored as pages. A page of zeros has no entry, so an array takes memory
//! only where it was written, and an update writes a few pages.
//!
//! ```text
//!  key                 value
//!  ├───────────────────┼───────────┤
//!  │ array 2 │ page 4  │ 128 bytes │
//!  ├───────────────────┼───────────┤
//! ```

use std::{cell::Cell, collections::BTreeSet, ops::Range};

use hashbrown::HashTable;

use super::{HEADER_KEY, OwnedEntries, SketchView};
use crate::{
    rdb::{
        DecodeError,
        format::{RdbSink, put_long_string},
        module,
        native::ArgvSink,
        read::RdbReader,
    },
    value::elements::PREFETCH_DISTANCE,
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

/// So many changed pages are searched without an index.
const SCANNED_PAGES_MAX: usize = 16;
/// So many stored pages are remembered. The heap of a top-k list reads the same ones repeatedly.
const RECENT_PAGES: usize = 4;

const KEY_BYTES: usize = 6;
pub(in crate::types) type PageBytes = [u8; PAGE_BYTES];
const ZEROS: &PageBytes = &[0; PAGE_BYTES];

/// The key of a page, as a number.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PageId(u64);

impl PageId {
    const fn new(array: usize, page: usize) -> Self {
        Self(array as u64 | (page as u64) << 16)
    }

    fn key(self) -> [u8; KEY_BYTES] {
        let [key @ .., _, _] = self.0.to_le_bytes();
        key
    }

    const fn hash(self) -> u64 {
        let product = self.0.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        product ^ product >> 32
    }
}

struct ChangedPage<'a> {
    id: PageId,
    stored: &'a PageBytes,
    bytes: PageBytes,
}

/// The stored pages of a sketch, and those that a command has changed.
pub(in crate::types) struct SparsePages<'a> {
    pub(in crate::types) stored: SketchView<'a>,
    changed: Vec<ChangedPage<'a>>,
    /// The positions in `changed`, if there are more than [`SCANNED_PAGES_MAX`].
    index: HashTable<usize>,
    recent: [Cell<Option<(PageId, &'a PageBytes)>>; RECENT_PAGES],
}

impl<'a> SparsePages<'a> {
    pub(in crate::types) const fn new(stored: SketchView<'a>) -> Self {
        let recent = [const { Cell::new(None) }; RECENT_PAGES];
        Self { stored, changed: Vec::new(), index: HashTable::new(), recent }
    }

    pub(in crate::types) fn page(&self, array: usize, page: usize) -> &PageBytes {
        let id = PageId::new(array, page);
        self.position(id).map_or_else(|| self.stored_page(id), |at| &self.changed[at].bytes)
    }

    /// Prepares the pages with the first of these bytes for a change, so that their cache misses
    /// overlap. Returns the argument for [`Self::cancel_changes`].
    #[inline]
    pub(in crate::types) fn prepare_changes(
        &mut self,
        array: usize,
        offsets: impl Iterator<Item = usize>,
    ) -> usize {
        let before = self.changed.len();
        let SketchView::Stored(entries, _) = self.stored else { return before };
        let (mut keys, mut len) = ([[0; KEY_BYTES]; PREFETCH_DISTANCE], 0);
        for offset in offsets.take(PREFETCH_DISTANCE) {
            let id = PageId::new(array, offset / PAGE_BYTES);
            keys[len] = id.key();
            len += usize::from(self.position(id).is_none());
        }
        self.changed.reserve(len);
        entries.get_for_update((&keys[..len], PAGE_BYTES), |&[a, b, c, d, e, f], page| {
            let id = PageId(u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
            if self.changed[before..].iter().all(|other| other.id != id) {
                self.begin_change(id, whole_page(page));
            }
        });
        before
    }

    /// Drops the pages that were prepared last, and have not changed.
    pub(in crate::types) fn cancel_changes(&mut self, before: usize) {
        for (at, page) in (before..).zip(self.changed.drain(before..)) {
            if let Ok(entry) = self.index.find_entry(page.id.hash(), |other| *other == at) {
                entry.remove();
            }
        }
        if before <= SCANNED_PAGES_MAX {
            self.index.clear();
        }
    }

    /// Visits each stored page with its array and its number, in no particular order.
    pub(in crate::types) fn for_each_stored(
        &self,
        mut visit: impl FnMut(usize, usize, &PageBytes),
    ) {
        self.stored.for_each(|(key, bytes)| {
            if let Ok([low, high, page @ ..]) = <[u8; KEY_BYTES]>::try_from(key) {
                let (array, page) = (u16::from_le_bytes([low, high]), u32::from_le_bytes(page));
                visit(array.into(), page as usize, bytes.try_into().expect("a whole page"));
            }
        });
    }

    /// The array and the number of each page that may have data.
    pub(in crate::types) fn used_pages(&self) -> BTreeSet<(usize, usize)> {
        let ids = self.changed.iter().map(|page| page.id.0 as usize);
        let mut used = Vec::from_iter(ids.map(|id| (id & 0xffff, id >> 16)));
        self.for_each_stored(|array, page, _| used.push((array, page)));
        used.into_iter().collect()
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

    #[inline]
    pub(in crate::types) fn cell_mut<const BYTES: usize>(
        &mut self,
        array: usize,
        index: usize,
    ) -> &mut [u8; BYTES] {
        let per_page = PAGE_BYTES / BYTES;
        let id = PageId::new(array, index / per_page);
        let at = self.position(id).unwrap_or_else(|| self.begin_change(id, self.stored_page(id)));
        &mut self.changed[at].bytes.as_chunks_mut().0[index % per_page]
    }

    #[inline]
    fn position(&self, id: PageId) -> Option<usize> {
        match self.index.is_empty() {
            true => self.changed.iter().position(|page| page.id == id),
            false => self.index.find(id.hash(), |at| self.changed[*at].id == id).copied(),
        }
    }

    fn stored_page(&self, id: PageId) -> &'a PageBytes {
        let recent = &self.recent[(id.0 >> 16) as usize % RECENT_PAGES];
        if let Some((_, page)) = recent.get().filter(|known| known.0 == id) {
            return page;
        }
        let page = whole_page(self.stored.get(&id.0.to_le_bytes()[..KEY_BYTES]));
        recent.set(Some((id, page)));
        page
    }

    /// Adds a copy of a stored page to the changed ones, and returns its position.
    fn begin_change(&mut self, id: PageId, stored: &'a PageBytes) -> usize {
        let Self { changed, index, .. } = self;
        changed.push(ChangedPage { id, stored, bytes: *stored });
        if changed.len() > SCANNED_PAGES_MAX {
            let hash = |at: &usize| changed[*at].id.hash();
            (index.len()..changed.len())
                .for_each(|at| _ = index.insert_unique(hash(&at), at, hash));
        }
        changed.len() - 1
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
            let id = PageId::new(array, page);
            let position = self.position(id).or_else(|| {
                let stored = self.stored_page(id);
                (stored[within.clone()] != *part).then(|| self.begin_change(id, stored))
            });
            if let Some(at) = position {
                self.changed[at].bytes[within].copy_from_slice(part);
            }
            bytes = rest;
        }
    }

    /// The memory that the changed pages take when they are stored.
    pub(super) fn changed_bytes(&self) -> u64 {
        self.changed.len() as u64 * STORED_PAGE_BYTES
    }

    /// The header, if it has changed, and the pages that differ from the stored ones.
    pub(in crate::types) fn into_changes(self, header: Option<&[u8]>) -> OwnedEntries {
        let count = self.changed.len();
        let bytes = count * (KEY_BYTES + PAGE_BYTES) + header.map_or(0, <[u8]>::len);
        let mut entries = OwnedEntries::with_capacity(2 * count + 2, bytes);
        header.into_iter().for_each(|header| entries.extend([HEADER_KEY, header]));
        for ChangedPage { id, stored, bytes } in &self.changed {
            if differs(bytes, stored) {
                entries.push(&id.key());
                if differs(bytes, ZEROS) { entries.push(bytes) } else { entries.push(&[]) }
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

#[inline]
fn whole_page(stored: Option<&[u8]>) -> &PageBytes {
    stored.map_or(ZEROS, |page| page.try_into().expect("a whole page"))
}

/// Unlike `memcmp`, it has no branch on the random place of the difference.
#[inline]
fn differs(page: &PageBytes, other: &PageBytes) -> bool {
    let words = page.as_chunks().0.iter().zip(other.as_chunks().0);
    words.fold(0, |bits, (a, b)| bits | (u64::from_ne_bytes(*a) ^ u64::from_ne_bytes(*b))) != 0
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

/// Splits a byte range into page numbers and ranges in those pages.
fn page_ranges(start: usize, len: usize) -> impl Iterator<Item = (usize, Range<usize>)> {
    let end = start + len;
    (start / PAGE_BYTES..end.div_ceil(PAGE_BYTES)).map(move |page| {
        let begin = page * PAGE_BYTES;
        (page, start.max(begin) - begin..end.min(begin + PAGE_BYTES) - begin)
    })
}

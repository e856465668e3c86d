//! The packed encoding: the items of a small collection, stored consecutively in one record.
//!
//! ```text
//!  0       2       4                                                          the value's end
//!  ├───────┼───────┼─────┬────────┬─────┬────────┬ ┄ ┬─────┬────────┬┄┄┄┄┄┄┄┄┄┄┄┤
//!  │ count │ spare │ len │ item 0 │ len │ item 1 │   │ len │ item n │ spare     │
//!  └───────┴───────┴─────┴────────┴─────┴────────┴ ┄ ┴─────┴────────┴┄┄┄┄┄┄┄┄┄┄┄┘
//!  len: one byte below 255, else 255 and the length in 4 bytes
//!  spare: number of bytes, in 14 bits; bit 15 is set if the items are integers (`integer`), and
//!         bit 14 if an item has ever been too long for Redis' listpack
//! ```
//!
//! The meaning of the items depends on the type: a hash alternates fields and values, a set has
//! members. They stay in insertion order. If records may be changed in place, one that has grown
//! gets spare bytes at its end, so that a collection built item by item is not rewritten for each.
//! Otherwise each change rewrites the record, or for all but the smallest writes a *patch*, a
//! separate record with the change (`patch`).
//!
//! A change is made in a copy of the items, the [`PackedEditor`], which then overwrites the old
//! ones or goes into a new record. The idea is that of Redis' listpack, in a different format.

use std::ops::Range;

use eagle_pmem::{RecordKind, prefetch_slice};
use fearless_simd::{Level, dispatch, prelude::*, u8x64};

use super::{
    LIST,
    integer::{INTEGER_LIST_VERSION, PackedInt},
    patch::{LEVELS_VERSION, PatchedView, split::is_split},
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue},
    shard::Shard,
    value::ValueType,
};

/// The hard limit on packed items, whatever the configuration: the range of `count`.
pub(crate) const ITEMS_MAX: usize = u16::MAX as usize;

/// The hard limit on packed bytes, whatever the configuration, since each change copies them.
/// Redis' limits need 67 KiB.
pub(crate) const BYTES_MAX: usize = 128 << 10;

const SPARE_AT: usize = 2;
const ITEMS_AT: usize = 4;

/// The length byte of an item whose length takes 4 bytes more.
const LONG_LENGTH_MARKER: u8 = u8::MAX;

/// A record that has grown gets its size divided by this as spare bytes.
const SPARE_DIVISOR: usize = 8;

/// Maximum spare bytes of a record.
const SPARE_BYTES_MAX: usize = LONG_ITEMS_FLAG - 1;

/// The flag in `spare` that means that Redis would have converted it, because of a long item.
const LONG_ITEMS_FLAG: usize = 1 << 14;

/// The flag in `spare` that means that the items are integers.
const INTEGERS_FLAG: usize = 1 << 15;

/// So many items of one length are skipped together.
const BLOCK_ITEMS: usize = 8;

/// So many bytes of tiny items are compared together.
const VECTOR_BYTES: usize = 64;

/// The filler for spare bytes.
static SPARE_ZEROS: [u8; SPARE_BYTES_MAX] = [0; SPARE_BYTES_MAX];

/// A view of the items of a packed collection.
#[derive(Clone, Copy)]
pub(crate) struct PackedView<'a> {
    /// The value without its spare bytes.
    bytes: &'a [u8],
}

/// The byte range of an item, and the start of its length prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ItemSpan {
    begin: usize,
    at: usize,
    end: usize,
}

impl<'a> PackedView<'a> {
    /// The items of a record's value.
    #[inline]
    pub(crate) fn new(value: &'a [u8]) -> Self {
        let spare = read_u16(value, SPARE_AT) & SPARE_BYTES_MAX;
        Self { bytes: &value[..value.len() - spare] }
    }

    /// Whether an untrusted value is a non-empty packed collection of whole entries of
    /// `items_per_entry` items.
    pub(crate) fn is_valid(value: &[u8], items_per_entry: usize) -> bool {
        let Some(header) = value.first_chunk::<ITEMS_AT>() else {
            return false;
        };
        let (count, spare) = (read_u16(header, 0), read_u16(header, SPARE_AT));
        let Some(end) = value.len().checked_sub(spare & SPARE_BYTES_MAX) else {
            return false;
        };
        if spare & INTEGERS_FLAG != 0 && items_per_entry != 1 {
            return false;
        }
        count > 0
            && count.is_multiple_of(items_per_entry)
            && items_end(&value[..end], ITEMS_AT, count) == Some(end)
    }

    /// The number of items.
    #[inline]
    pub(crate) fn len(self) -> usize {
        read_u16(self.bytes, 0)
    }

    /// Appends it to `out`, without spare bytes.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(self.bytes);
        out[start..start + ITEMS_AT].copy_from_slice(&self.header_with_len(self.len()));
    }

    /// Its header for another number of items, without spare bytes.
    pub(crate) fn header_with_len(self, count: usize) -> [u8; ITEMS_AT] {
        header(count, read_u16(self.bytes, SPARE_AT) & !SPARE_BYTES_MAX)
    }

    /// Whether it has ever had an item that is longer than its limits allow.
    #[inline]
    pub(crate) fn has_long_items(self) -> bool {
        read_u16(self.bytes, SPARE_AT) & LONG_ITEMS_FLAG != 0
    }

    /// Whether the items are integers.
    #[inline]
    pub(crate) fn has_integers(self) -> bool {
        read_u16(self.bytes, SPARE_AT) & INTEGERS_FLAG != 0
    }

    /// The size in bytes, without spare bytes.
    #[inline]
    pub(crate) fn bytes_len(self) -> usize {
        self.bytes.len()
    }

    /// The items in their order.
    #[inline]
    pub(crate) fn items(self) -> PackedItems<'a> {
        PackedItems::from(self.bytes, ITEMS_AT)
    }

    /// The first item equal to `wanted`, comparing only the first item of each entry.
    #[inline]
    pub(crate) fn find(self, wanted: &[u8], items_per_entry: usize) -> Option<ItemSpan> {
        self.find_with_index(wanted, items_per_entry).map(|found| found.1)
    }

    /// The same, with its index among the items. An entry has one or two. An integer is found by
    /// its text.
    #[inline]
    pub(crate) fn find_with_index(
        self,
        wanted: &[u8],
        items_per_entry: usize,
    ) -> Option<(usize, ItemSpan)> {
        if items_per_entry == 2 {
            self.find_field(wanted)
        } else if self.has_integers() {
            self.find_member(PackedInt::parse(wanted)?.item())
        } else {
            self.find_member(wanted)
        }
    }

    #[inline]
    fn find_field(self, wanted: &[u8]) -> Option<(usize, ItemSpan)> {
        prefetch_items(self.bytes);
        let mut items = self.items();
        let index = items.seek_field(wanted)?;
        Some((index, span(self.bytes, items.next)))
    }

    #[inline]
    fn find_member(self, wanted: &[u8]) -> Option<(usize, ItemSpan)> {
        let mut items = self.items();
        let index = items.seek_item(wanted)?;
        Some((index, span(self.bytes, items.next)))
    }

    /// The item at a span.
    #[inline]
    pub(crate) fn item(self, span: ItemSpan) -> &'a [u8] {
        &self.bytes[span.at..span.end]
    }

    /// The span of the next item.
    ///
    /// # Panics
    /// If there is no next item.
    #[inline]
    pub(crate) fn next_span(self, before: ItemSpan) -> ItemSpan {
        span(self.bytes, before.end)
    }
}

impl ItemSpan {
    /// The range of the item's bytes in the value.
    pub(crate) fn bytes(self) -> Range<usize> {
        self.at..self.end
    }
}

/// Iterator over the items of a packed collection.
#[derive(Clone, Default)]
pub(crate) struct PackedItems<'a> {
    bytes: &'a [u8],
    next: usize,
}

impl<'a> PackedItems<'a> {
    /// The items of `bytes` that begin at `next`.
    #[inline]
    pub(crate) const fn from(bytes: &'a [u8], next: usize) -> Self {
        Self { bytes, next }
    }

    /// Where the next item begins.
    #[inline]
    pub(crate) const fn at(&self) -> usize {
        self.next
    }

    /// Skips up to `count` items.
    #[inline]
    pub(crate) fn advance(&mut self, count: usize) {
        if count < 2 * BLOCK_ITEMS {
            self.advance_singly(count);
        } else {
            self.next = Self::skip_blocks(self.bytes, self.next, count);
        }
    }

    /// The offset after up to `count` items. With `&mut self`, the loops of all callers would keep
    /// their iterator in memory.
    fn skip_blocks(bytes: &'a [u8], next: usize, mut count: usize) -> usize {
        let mut items = Self { bytes, next };
        while count > 0 && items.next < bytes.len() {
            while count >= BLOCK_ITEMS
                && let Some(block) = uniform_block(bytes, items.next)
            {
                (items.next, count) = (items.next + block.len(), count - BLOCK_ITEMS);
            }
            let step = count.min(4 * BLOCK_ITEMS);
            items.advance_singly(step);
            count -= step;
        }
        items.next
    }

    #[inline]
    fn advance_singly(&mut self, count: usize) {
        let mut next = self.next;
        for _ in 0..count {
            next = match self.bytes.get(next) {
                None => break,
                Some(&LONG_LENGTH_MARKER) => span(self.bytes, next).end,
                Some(len) => next + 1 + usize::from(*len),
            };
        }
        self.next = next;
    }

    /// Advances to the next item that equals `wanted`. Returns the number of skipped items.
    #[inline]
    pub(crate) fn seek_item(&mut self, wanted: &[u8]) -> Option<usize> {
        let (bytes, mut next, mut index) = (self.bytes, self.next, 0);
        loop {
            if bytes.len() - next >= VECTOR_BYTES && uniform_block(bytes, next).is_some() {
                let (count, len) = uniform_items_without(&bytes[next..], wanted);
                (next, index) = (next + len, index + count);
            }
            for _ in 0..2 * BLOCK_ITEMS {
                let item = (next < bytes.len()).then(|| span(bytes, next))?;
                if is_same_item(&bytes[item.bytes()], wanted) {
                    self.next = next;
                    return Some(index);
                }
                (next, index) = (item.end, index + 1);
            }
        }
    }

    /// Advances over pairs of items to the one that begins with `wanted`. Returns the number of
    /// skipped items.
    #[inline]
    pub(crate) fn seek_field(&mut self, wanted: &[u8]) -> Option<usize> {
        let (bytes, mut next, mut index) = (self.bytes, self.next, 0);
        loop {
            for _ in 0..BLOCK_ITEMS {
                let field = (next < bytes.len()).then(|| span(bytes, next))?;
                if is_same_item(&bytes[field.bytes()], wanted) {
                    self.next = next;
                    return Some(index);
                }
                next = (field.end < bytes.len()).then(|| span(bytes, field.end))?.end;
                index += 2;
            }
            let (pairs, len) = uniform_entries_without::<2>(&bytes[next..], wanted);
            (next, index) = (next + len, index + 2 * pairs);
        }
    }

    /// Skips up to `count` items, and returns their bytes with their lengths.
    #[inline]
    pub(crate) fn take_encoded(&mut self, count: usize) -> &'a [u8] {
        let start = self.next;
        self.advance(count);
        &self.bytes[start..self.next]
    }

    /// The underlying bytes.
    #[inline]
    pub(crate) const fn bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

impl<'a> Iterator for PackedItems<'a> {
    type Item = &'a [u8];

    #[inline(always)]
    fn next(&mut self) -> Option<&'a [u8]> {
        if self.next == self.bytes.len() {
            return None;
        }
        let span = span(self.bytes, self.next);
        self.next = span.end;
        Some(&self.bytes[span.at..span.end])
    }

    #[inline]
    fn nth(&mut self, count: usize) -> Option<&'a [u8]> {
        self.advance(count);
        self.next()
    }
}

/// Compares two items. They often have one length, and differ only at one end.
#[inline]
pub(crate) fn is_same_item(item: &[u8], other: &[u8]) -> bool {
    item.len() == other.len()
        && match item.len() {
            0 => true,
            len @ 1..4 => has_same_ends::<1>(item, other) && item[len / 2] == other[len / 2],
            4..8 => has_same_ends::<4>(item, other),
            len => has_same_ends::<8>(item, other) && (len <= 16 || item == other),
        }
}

#[inline(always)]
fn has_same_ends<const LEN: usize>(item: &[u8], other: &[u8]) -> bool {
    item.last_chunk::<LEN>() == other.last_chunk()
        && item.first_chunk::<LEN>() == other.first_chunk()
}

/// Prefetches the first items. A walk learns each address from the item before it, so its cache
/// misses would not overlap.
#[inline]
pub(crate) fn prefetch_items(bytes: &[u8]) {
    const PREFETCHED_BYTES: usize = 1 << 10;
    prefetch_slice(&bytes[..bytes.len().min(PREFETCHED_BYTES)]);
}

/// As [`uniform_entries_without`], for single items.
fn uniform_items_without(bytes: &[u8], wanted: &[u8]) -> (usize, usize) {
    match bytes[0] {
        1 => dispatch!(Level::new(), simd => tiny_items_without::<_, 1>(simd, bytes, wanted)),
        2 => dispatch!(Level::new(), simd => tiny_items_without::<_, 2>(simd, bytes, wanted)),
        3 => dispatch!(Level::new(), simd => tiny_items_without::<_, 3>(simd, bytes, wanted)),
        4 => dispatch!(Level::new(), simd => tiny_items_without::<_, 4>(simd, bytes, wanted)),
        _ => uniform_entries_without::<1>(bytes, wanted),
    }
}

/// The same for items of `LEN` bytes, such as integers. Each mask has a bit per byte of a vector.
#[inline(always)]
fn tiny_items_without<S: Simd, const LEN: usize>(
    simd: S,
    bytes: &[u8],
    wanted: &[u8],
) -> (usize, usize) {
    let (stride, mut end) = (1 + LEN, 0);
    let starts = (0..VECTOR_BYTES / stride).fold(0_u64, |mask, nth| mask | 1 << (nth * stride));
    while let Some(window) = bytes.get(end..end + VECTOR_BYTES) {
        let window = u8x64::from_slice(simd, window);
        let mut matches = 0;
        if wanted.len() == LEN {
            matches = starts;
            for (at, byte) in wanted.iter().enumerate() {
                matches &= window.simd_eq(*byte).to_bitmask() >> (1 + at);
            }
        }
        let stops = matches | starts & !window.simd_eq(LEN as u8).to_bitmask();
        if stops != 0 {
            end += stops.trailing_zeros() as usize;
            break;
        }
        end += VECTOR_BYTES / stride * stride;
    }
    (end / stride, end)
}

/// The number and the size of some leading entries of one or two items that have the lengths of the
/// first, and do not begin with `wanted`. With a fixed stride, no load waits for the one before it.
fn uniform_entries_without<const ITEMS: usize>(bytes: &[u8], wanted: &[u8]) -> (usize, usize) {
    let short_len = |at: usize| bytes.get(at).copied().filter(|len| *len != LONG_LENGTH_MARKER);
    let Some(field_len) = short_len(0) else { return (0, 0) };
    let value_at = if ITEMS == 2 { 1 + usize::from(field_len) } else { 0 };
    let Some(value_len) = short_len(value_at) else { return (0, 0) };
    let stride = value_at + 1 + usize::from(value_len);
    // One word has the last 8 bytes of a field, or all of a shorter one.
    let (word_at, tail) = (1 + wanted.len().saturating_sub(8), wanted.iter().rev());
    let (word, mask) = match wanted.last_chunk() {
        Some(word) => (u64::from_le_bytes(*word), u64::MAX),
        None => {
            tail.fold((0, 0), |(word, mask), byte| (word << 8 | u64::from(*byte), mask << 8 | 255))
        }
    };
    let (word_at, word, mask) =
        if wanted.len() == usize::from(field_len) { (word_at, word, mask) } else { (0, 1, 0) };
    let (mut rest, mut count) = (bytes, 0);
    // A window of constant length needs no further bounds checks.
    while let Some(entry) = rest.get(..stride + 8)
        && entry[0] == field_len
        && entry[value_at] == value_len
        && (entry[word_at..].first_chunk().is_some_and(|it| u64::from_le_bytes(*it) & mask != word)
            || wanted.first_chunk::<8>().is_some_and(|head| !entry[1..].starts_with(head)))
    {
        (rest, count) = (&rest[stride..], count + 1);
    }
    (count, count * stride)
}

/// The bytes of the next [`BLOCK_ITEMS`] items, if they have one length, as IDs and integers often
/// do. The CPU reads their lengths in parallel, while a walk must wait for each.
#[inline]
fn uniform_block(bytes: &[u8], begin: usize) -> Option<&[u8]> {
    let len = bytes.get(begin).copied().filter(|len| *len != LONG_LENGTH_MARKER)?;
    let stride = 1 + usize::from(len);
    let block = bytes[begin..].get(..BLOCK_ITEMS * stride)?;
    ((1..BLOCK_ITEMS).fold(0, |bits, nth| bits | (block[nth * stride] ^ len)) == 0).then_some(block)
}

/// The span of the item that begins at `begin`.
#[inline]
fn span(bytes: &[u8], begin: usize) -> ItemSpan {
    match bytes[begin] {
        LONG_LENGTH_MARKER => {
            let len = bytes[begin + 1..begin + 5].try_into().expect("4 bytes");
            ItemSpan { begin, at: begin + 5, end: begin + 5 + u32::from_le_bytes(len) as usize }
        }
        len => ItemSpan { begin, at: begin + 1, end: begin + 1 + usize::from(len) },
    }
}

/// The end offset of `count` items that start at `begin` in untrusted bytes; `None` if there are
/// fewer.
pub(crate) fn items_end(bytes: &[u8], begin: usize, count: usize) -> Option<usize> {
    (0..count).try_fold(begin, |next, _| {
        let is_long = *bytes.get(next)? == LONG_LENGTH_MARKER;
        if is_long && bytes.len() - next < 5 {
            return None;
        }
        Some(span(bytes, next).end).filter(|end| *end <= bytes.len())
    })
}

/// An item's length prefix, and how many of its 5 bytes are used.
#[inline]
fn length_prefix(item: &[u8]) -> ([u8; 5], usize) {
    let mut prefix = [LONG_LENGTH_MARKER; 5];
    if item.len() < usize::from(LONG_LENGTH_MARKER) {
        prefix[0] = item.len() as u8;
        return (prefix, 1);
    }
    prefix[1..].copy_from_slice(&(item.len() as u32).to_le_bytes());
    (prefix, 5)
}

/// The header of a collection without spare bytes.
fn header(count: usize, flags: usize) -> [u8; ITEMS_AT] {
    let count = u16::try_from(count)
        .expect("a packed collection has at most ITEMS_MAX items")
        .to_le_bytes();
    [count[0], count[1], 0, (flags >> 8) as u8]
}

/// Appends an item with its length.
#[inline]
pub(crate) fn write_item(out: &mut Vec<u8>, item: &[u8]) {
    write_length(out, item.len());
    out.extend_from_slice(item);
}

/// Appends the length that precedes an item.
#[inline]
pub(crate) fn write_length(out: &mut Vec<u8>, len: usize) {
    if len < usize::from(LONG_LENGTH_MARKER) {
        return out.push(len as u8);
    }
    out.push(LONG_LENGTH_MARKER);
    out.extend_from_slice(&(len as u32).to_le_bytes());
}

/// The size of an item with its length.
#[inline]
fn item_bytes(item: &[u8]) -> usize {
    length_prefix(item).1 + item.len()
}

#[inline]
pub(crate) fn read_u16(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]))
}

/// Moves the bytes after a range, so that it has this length.
#[inline]
pub(super) fn resize_range(bytes: &mut Vec<u8>, range: Range<usize>, len: usize) {
    let (old_len, end) = (bytes.len(), range.start + len);
    if end != range.end {
        let new_len = old_len - range.end + end;
        bytes.resize(old_len.max(new_len), 0);
        bytes.copy_within(range.end..old_len, end);
        bytes.truncate(new_len);
    }
}

/// A mutable copy of a packed collection, without spare bytes.
pub(crate) struct PackedEditor {
    bytes: Vec<u8>,
}

impl Default for PackedEditor {
    fn default() -> Self {
        Self { bytes: vec![0; ITEMS_AT] }
    }
}

impl PackedEditor {
    /// Moves it out until it is put back. Unlike `mem::take`, this allocates nothing.
    #[inline]
    pub(crate) fn take(&mut self) -> Self {
        Self { bytes: std::mem::take(&mut self.bytes) }
    }

    /// Begins with the items of `source`, or with none.
    pub(crate) fn begin(&mut self, source: Option<PackedView<'_>>) {
        self.bytes.clear();
        match source {
            Some(packed) => packed.write(&mut self.bytes),
            None => self.bytes.resize(ITEMS_AT, 0),
        }
    }

    /// Starts an empty set or list of integers or of strings.
    pub(crate) fn begin_members(&mut self, has_integers: bool) {
        self.bytes.clear();
        self.bytes.extend_from_slice(&header(0, if has_integers { INTEGERS_FLAG } else { 0 }));
    }

    /// Starts with the items of `source`, with its patches applied.
    pub(crate) fn begin_patched(&mut self, source: &PatchedView<'_>) {
        self.bytes.clear();
        source.write(&mut self.bytes);
    }

    /// Begins with these items, of which there are at most [`ITEMS_MAX`].
    pub(crate) fn begin_items<'i>(&mut self, items: impl Iterator<Item = &'i [u8]>) {
        self.begin(None);
        let mut count = 0;
        items.for_each(|item| {
            write_item(&mut self.bytes, item);
            count += 1;
        });
        self.set_len(count);
    }

    /// An editor with the same flags and these items, of which there are at most [`ITEMS_MAX`].
    pub(crate) fn with_items<'i>(&self, items: impl Iterator<Item = &'i [u8]>) -> Self {
        let mut other = Self { bytes: Vec::with_capacity(self.bytes.capacity()) };
        other.begin_items(items);
        other.bytes[SPARE_AT..ITEMS_AT].copy_from_slice(&self.bytes[SPARE_AT..ITEMS_AT]);
        other
    }

    /// Sets [`PackedView::has_long_items`].
    pub(crate) fn mark_long_items(&mut self) {
        self.bytes[SPARE_AT + 1] |= (LONG_ITEMS_FLAG >> 8) as u8;
    }

    /// The items as they are now.
    #[inline]
    pub(crate) fn packed(&self) -> PackedView<'_> {
        PackedView { bytes: &self.bytes }
    }

    /// The items as a record's value.
    pub(crate) fn value(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds an item at the end.
    #[inline]
    pub(crate) fn push(&mut self, item: &[u8]) {
        write_item(&mut self.bytes, item);
        self.set_len(self.packed().len() + 1);
    }

    /// Replaces `removed` items, starting at this byte offset, with `items`.
    pub(crate) fn splice_items(&mut self, at: usize, removed: usize, items: &[&[u8]]) {
        let mut rest = PackedItems::from(&self.bytes, at);
        rest.advance(removed);
        let (end, len) = (rest.at(), self.packed().len() + items.len() - removed);
        let mut next = at;
        resize_range(&mut self.bytes, at..end, items.iter().map(|item| item_bytes(item)).sum());
        for item in items {
            next = self.overwrite(next, item);
        }
        self.set_len(len);
    }

    /// Replaces an item.
    pub(crate) fn replace(&mut self, span: ItemSpan, item: &[u8]) {
        self.splice(span.begin..span.end, item);
    }

    /// Removes `count` items, starting at `span`.
    pub(crate) fn remove(&mut self, span: ItemSpan, count: usize) {
        let last = (1..count).fold(span, |span, _| self.packed().next_span(span));
        self.bytes.drain(span.begin..last.end);
        self.set_len(self.packed().len() - count);
    }

    fn set_len(&mut self, count: usize) {
        let count = u16::try_from(count).expect("a packed collection has at most ITEMS_MAX items");
        self.bytes[..SPARE_AT].copy_from_slice(&count.to_le_bytes());
    }

    /// Writes an item with its length over a range of bytes.
    fn splice(&mut self, range: Range<usize>, item: &[u8]) {
        resize_range(&mut self.bytes, range.clone(), item_bytes(item));
        self.overwrite(range.start, item);
    }

    /// Writes an item with its length at an offset, and returns its end.
    fn overwrite(&mut self, at: usize, item: &[u8]) -> usize {
        let (prefix, prefix_len) = length_prefix(item);
        match prefix_len {
            1 => self.bytes[at] = prefix[0],
            _ => self.bytes[at..at + prefix.len()].copy_from_slice(&prefix),
        }
        let end = at + prefix_len + item.len();
        self.bytes[at + prefix_len..end].copy_from_slice(item);
        end
    }
}

impl Shard {
    /// Stores a packed collection with `expiry` under a key, replacing `old`.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_packed(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value_type: ValueType,
        editor: &mut PackedEditor,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        let len = editor.bytes.len();
        let spare_max = (len / SPARE_DIVISOR).min(SPARE_BYTES_MAX);
        let changed = old.filter(|found| found.value_type() == value_type);
        let (old_len, was_patched) = old.map_or((0, false), |found| {
            let stack = self.patch_stack(found);
            (stack.bytes_from(0), stack.is_patched())
        });
        let is_compatible =
            |found: &FoundKey| found.value_type() == value_type && self.expiry(*found) == expiry;
        let old_len_max = len + (2 * spare_max).min(SPARE_BYTES_MAX);
        let found =
            old.filter(|found| is_compatible(found) && (len..=old_len_max).contains(&old_len));
        if let Some(found) = found
            && self.log.change_value(found.offset(), |value| editor.write_into(value))
        {
            return Ok(());
        }
        let spare = if self.config.is_memory_only && old.is_some() && len > old_len {
            spare_max
        } else {
            0
        };
        editor.set_spare(spare);
        let value: &[&[u8]] = &[&editor.bytes, &SPARE_ZEROS[..spare]];
        let was_split = changed.is_some_and(|found| is_split(self.record(found)));
        let splits = self.should_split(key, len, was_split)
            || was_split
                && changed
                    .is_some_and(|found| self.should_split_renewed((key, found), len, expiry));
        // With an id, later changes are written as patches that refer to it.
        let id = (!splits && changed.is_some() && self.can_be_base(len))
            .then(|| self.new_collection_id());
        let new = NewValue {
            value_type,
            kind: RecordKind::Packed,
            tag: value_type.collection_tag(),
            expiry,
            id,
            value,
        };
        if splits {
            self.put_split((db, key), old, new)?;
        } else {
            self.put(db, key, old, new)?;
        }
        if editor.packed().has_long_items() {
            self.log.require_format_version(LEVELS_VERSION);
        }
        if value_type == LIST.value_type && editor.packed().has_integers() {
            self.log.require_format_version(INTEGER_LIST_VERSION);
        }
        self.stats.merged_patches += u64::from(was_patched && changed.is_some());
        Ok(())
    }

    /// Loads the packed collection `old`, with its patches applied, or an empty one for editing.
    pub(crate) fn load_packed(&self, editor: &mut PackedEditor, old: Option<FoundKey>) {
        match old {
            Some(found) => editor.begin_patched(&PatchedView::new(self.patch_stack(found))),
            None => editor.begin(None),
        }
    }
}

impl PackedEditor {
    /// Writes the items over a record value that is large enough.
    fn write_into(&mut self, value: &mut [u8]) {
        self.set_spare(value.len() - self.bytes.len());
        let (items, spare) = value.split_at_mut(self.bytes.len());
        items.copy_from_slice(&self.bytes);
        spare.fill(0);
    }

    fn set_spare(&mut self, spare: usize) {
        assert!(spare <= SPARE_BYTES_MAX, "spare bytes are counted in 14 bits");
        let spare = spare | read_u16(&self.bytes, SPARE_AT) & !SPARE_BYTES_MAX;
        self.bytes[SPARE_AT..ITEMS_AT].copy_from_slice(&(spare as u16).to_le_bytes());
    }
}

#[cfg(test)]
mod tests;

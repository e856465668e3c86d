//! A *page* holds consecutive elements of an array, however far apart their indexes are.
//!
//! ```text
//!  element   head │ gap, if flagged │ bytes of a string             head and gap are varints
//!  head      length of a string, or zigzag integer 62 │ is an integer 1 │ has a gap 1
//! ```
//!
//! A *gap* is the number of unused indexes before an element. The index of the first element is
//! the page's key. Removing an element never makes a page longer.

use std::ops::Range;

use eagle_resp::{Reply, number::parse_i64};

use crate::search::varint;

/// The size at which a page is split. Only a page of one long string is larger. A change logs its
/// whole page, and each page takes about 60 more bytes of memory: too much for each element.
pub(super) const PAGE_BYTES_MAX: usize = 256;

const HAS_GAP: u64 = 1;
const IS_INTEGER: u64 = 2;
const FLAG_BITS: u32 = 2;
/// The integers that fit in a head.
const INTEGERS: Range<i64> = -(1 << 61)..1 << 61;

/// An index and its value.
pub(super) type ArrayElement<'a> = (u64, ArrayValue<'a>);

/// The string at an index. Equal strings have the same variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArrayValue<'a> {
    Integer(i64),
    Bytes(&'a [u8]),
}

impl<'a> ArrayValue<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        parse_i64(text).filter(|it| INTEGERS.contains(it)).map_or(Self::Bytes(text), Self::Integer)
    }

    pub(super) fn with_text<T>(self, visit: impl FnOnce(&[u8]) -> T) -> T {
        match self {
            Self::Integer(integer) => visit(itoa::Buffer::new().format(integer).as_bytes()),
            Self::Bytes(bytes) => visit(bytes),
        }
    }

    pub(super) fn reply(self, reply: &mut Reply<'_>) {
        self.with_text(|text| reply.bulk(text));
    }

    /// Writes its head and its gap. Returns the bytes that must follow.
    #[inline]
    fn write_head(self, gap: u64, page: &mut Vec<u8>) -> &'a [u8] {
        let (head, bytes) = match self {
            Self::Integer(integer) => {
                let zigzag = ((integer << 1) ^ (integer >> 63)).cast_unsigned();
                (zigzag << FLAG_BITS | IS_INTEGER, &[][..])
            }
            Self::Bytes(bytes) => ((bytes.len() as u64) << FLAG_BITS, bytes),
        };
        varint::write(page, if gap > 0 { head | HAS_GAP } else { head });
        if gap > 0 {
            varint::write(page, gap);
        }
        bytes
    }
}

/// A stored page.
#[derive(Clone, Copy)]
pub(super) struct ArrayPage<'a> {
    pub(super) first_index: u64,
    pub(super) bytes: &'a [u8],
}

impl<'a> ArrayPage<'a> {
    pub(super) fn elements(self) -> impl Iterator<Item = ArrayElement<'a>> {
        let mut rest = self;
        std::iter::from_fn(move || rest.pop_first())
    }

    /// The first index and the bytes of this page after ascending, disjoint edits, and the change
    /// of its number of elements. An edit empties a range, and may put a value at its start. The
    /// elements in between are copied as bytes.
    pub(super) fn edited(
        mut self,
        edits: impl Iterator<Item = ([u64; 2], Option<ArrayValue<'a>>)>,
    ) -> ((u64, Vec<u8>), i64) {
        let (mut page, mut next, mut added) = ((0, Vec::with_capacity(2 * PAGE_BYTES_MAX)), 0, 0);
        let push = |page: &mut (u64, Vec<u8>), next: u64, (index, value): ArrayElement<'_>| {
            if page.1.is_empty() {
                page.0 = index;
            }
            let bytes = value.write_head(index - next.max(page.0), &mut page.1);
            page.1.extend_from_slice(bytes);
        };
        for ([low, high], value) in edits {
            // Only the gap of the first kept element can change.
            if let Some(first) = self.pop_before(low) {
                push(&mut page, next, first);
                let run = self.bytes;
                while self.pop_before(low).is_some() {}
                page.1.extend_from_slice(&run[..run.len() - self.bytes.len()]);
                next = self.first_index;
            }
            while self.pop_before(high + 1).is_some() {
                added -= 1;
            }
            if let Some(value) = value {
                push(&mut page, next, (low, value));
                (next, added) = (low + 1, added + 1);
            } else if self.bytes.is_empty() {
                break;
            }
        }
        if let Some(first) = self.pop_first() {
            push(&mut page, next, first);
            page.1.extend_from_slice(self.bytes);
        }
        (page, added)
    }

    /// Takes the first element. `first_index` is then the index after it.
    #[inline(always)]
    fn pop_first(&mut self) -> Option<ArrayElement<'a>> {
        let rest = &mut self.bytes;
        let head = (!rest.is_empty()).then(|| varint::read(rest))?;
        let index = self.first_index + if head & HAS_GAP == 0 { 0 } else { varint::read(rest) };
        self.first_index = index + 1;
        let number = head >> FLAG_BITS;
        let value = match head & IS_INTEGER {
            0 => ArrayValue::Bytes(rest.split_off(..number as usize)?),
            _ => ArrayValue::Integer((number >> 1).cast_signed() ^ -(number & 1).cast_signed()),
        };
        Some((index, value))
    }

    #[inline(always)]
    fn pop_before(&mut self, end: u64) -> Option<ArrayElement<'a>> {
        let mut rest = *self;
        rest.pop_first().filter(|(index, _)| *index < end).inspect(|_| *self = rest)
    }
}

/// Builds pages from elements in ascending order.
pub(super) struct PageBuilder {
    /// A page of this size takes no more elements.
    target_bytes: usize,
    next_index: u64,
    /// Each with its first index.
    pub(super) pages: Vec<(u64, Vec<u8>)>,
}

impl PageBuilder {
    pub(super) fn new(target_bytes: usize) -> Self {
        Self { target_bytes, next_index: 0, pages: Vec::new() }
    }

    pub(super) fn build(elements: &[ArrayElement<'_>], target_bytes: usize) -> Vec<(u64, Vec<u8>)> {
        let mut builder = Self::new(target_bytes);
        elements.iter().for_each(|element| builder.push(*element));
        builder.pages
    }

    pub(super) fn push(&mut self, (index, value): ArrayElement<'_>) {
        let gap = index - std::mem::replace(&mut self.next_index, index + 1);
        if let Some((_, page)) = self.pages.last_mut().filter(|it| it.1.len() < self.target_bytes) {
            let start = page.len();
            let bytes = value.write_head(gap, page);
            if page.len() + bytes.len() <= PAGE_BYTES_MAX {
                return page.extend_from_slice(bytes);
            }
            page.truncate(start);
        }
        // With room for the two varints of an element that turns out not to fit.
        let mut page = Vec::with_capacity(PAGE_BYTES_MAX + 20);
        let bytes = value.write_head(0, &mut page);
        page.extend_from_slice(bytes);
        self.pages.push((index, page));
    }
}

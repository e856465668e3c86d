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

    /// Its head without a gap, and the bytes that follow.
    fn encode(self) -> (u64, &'a [u8]) {
        match self {
            Self::Integer(integer) => {
                let zigzag = ((integer << 1) ^ (integer >> 63)).cast_unsigned();
                (zigzag << FLAG_BITS | IS_INTEGER, &[])
            }
            Self::Bytes(bytes) => ((bytes.len() as u64) << FLAG_BITS, bytes),
        }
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
        let (mut next, mut rest) = (self.first_index, self.bytes);
        std::iter::from_fn(move || {
            let head = (!rest.is_empty()).then(|| varint::read(&mut rest))?;
            let index = if head & HAS_GAP == 0 { next } else { next + varint::read(&mut rest) };
            next = index + 1;
            let number = head >> FLAG_BITS;
            let value = match head & IS_INTEGER {
                0 => ArrayValue::Bytes(rest.split_off(..number as usize)?),
                _ => ArrayValue::Integer((number >> 1).cast_signed() ^ -(number & 1).cast_signed()),
            };
            Some((index, value))
        })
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
        let (head, bytes) = value.encode();
        if let Some((_, page)) = self.pages.last_mut().filter(|it| it.1.len() < self.target_bytes) {
            let start = page.len();
            varint::write(page, if gap > 0 { head | HAS_GAP } else { head });
            if gap > 0 {
                varint::write(page, gap);
            }
            if page.len() + bytes.len() <= PAGE_BYTES_MAX {
                return page.extend_from_slice(bytes);
            }
            page.truncate(start);
        }
        // With room for the two varints of an element that turns out not to fit.
        let mut page = Vec::with_capacity(bytes.len().max(PAGE_BYTES_MAX) + 20);
        varint::write(&mut page, head);
        page.extend_from_slice(bytes);
        self.pages.push((index, page));
    }
}

//! The packed encoding: the items of a small collection, stored consecutively in one record.
//!
//! ```text
//!  0       2       4                                                          the value's end
//!  ├───────┼───────┼─────┬────────┬─────┬────────┬ ┄ ┬─────┬────────┬┄┄┄┄┄┄┄┄┄┄┄┤
//!  │ count │ spare │ len │ item 0 │ len │ item 1 │   │ len │ item n │ spare     │
//!  └───────┴───────┴─────┴────────┴─────┴────────┴ ┄ ┴─────┴────────┴┄┄┄┄┄┄┄┄┄┄┄┘
//!  len: one byte below 255, else 255 and the length in 4 bytes
//!  spare: number of bytes, in 15 bits; the top bit is set if the items are integers (`integer`)
//! ```
//!
//! The meaning of the items depends on the type: a hash alternates fields and values, a set has
//! members. They stay in insertion order. If records may be changed in place, one that has grown
//! gets spare bytes at its end, so that a collection built item by item is not rewritten for each.
//! Otherwise each change rewrites the record, or above 1 KiB writes a patch (`patch`).
//!
//! A change is made in a copy of the items, the [`Packing`], which then overwrites the old ones or
//! goes into a new record. From: the listpack of Redis (`listpack.c`), which has the same size for
//! short items.

use std::ops::Range;

use eagle_pmem::Kind;

use super::{integer::Integer, patch::Patched};
use crate::{
    call::{DbId, Key, UnixMs},
    error::Error,
    keyspace::{Found, NewValue},
    shard::Shard,
    value::Form,
};

/// The hard limit on packed items, whatever the configuration: the range of `count`.
pub(crate) const ITEMS_MAX: usize = u16::MAX as usize;

/// The hard limit on packed bytes, whatever the configuration, since each change copies them.
/// Redis' limits need 67 KiB.
pub(crate) const BYTES_MAX: usize = 128 << 10;

const SPARE_AT: usize = 2;
const ITEMS_AT: usize = 4;

/// The length byte of an item whose length takes 4 bytes more.
const LONG: u8 = u8::MAX;

/// A record that has grown gets its size divided by this as spare bytes.
const SPARE_PART: usize = 8;

/// Maximum spare bytes of a record.
const SPARE_MAX: usize = INTEGERS - 1;

/// The flag in `spare` that means that the items are integers.
const INTEGERS: usize = 1 << 15;

/// The filler for spare bytes.
static SPARE: [u8; SPARE_MAX] = [0; SPARE_MAX];

/// A view of the items of a packed collection.
#[derive(Clone, Copy)]
pub(crate) struct Packed<'a> {
    /// The value without its spare bytes.
    bytes: &'a [u8],
}

/// The byte range of an item, and the start of its length prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spot {
    begin: usize,
    at: usize,
    end: usize,
}

impl<'a> Packed<'a> {
    /// The items of a record's value.
    #[inline]
    pub(crate) fn new(value: &'a [u8]) -> Self {
        let spare = half_word(value, SPARE_AT) & SPARE_MAX;
        Self { bytes: &value[..value.len() - spare] }
    }

    /// Whether an untrusted value is a non-empty packed collection of whole entries of `step`
    /// items.
    pub(crate) fn is_sound(value: &[u8], step: usize) -> bool {
        let Some(head) = value.first_chunk::<ITEMS_AT>() else {
            return false;
        };
        let (count, spare) = (half_word(head, 0), half_word(head, SPARE_AT));
        let Some(end) = value.len().checked_sub(spare & SPARE_MAX) else {
            return false;
        };
        if spare & INTEGERS != 0 && step != 1 {
            return false;
        }
        count > 0
            && count.is_multiple_of(step)
            && is_items(&value[..end], ITEMS_AT, count) == Some(end)
    }

    /// The number of items.
    #[inline]
    pub(crate) fn len(self) -> usize {
        half_word(self.bytes, 0)
    }

    /// Appends it to `out`, without spare bytes.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(self.bytes);
        out[start..start + ITEMS_AT].copy_from_slice(&head(self.len(), self.has_integers()));
    }

    /// Whether the items are integers.
    #[inline]
    pub(crate) fn has_integers(self) -> bool {
        half_word(self.bytes, SPARE_AT) & INTEGERS != 0
    }

    /// The size in bytes, without spare bytes.
    #[inline]
    pub(crate) fn bytes_len(self) -> usize {
        self.bytes.len()
    }

    /// The items in their order.
    #[inline]
    pub(crate) fn items(self) -> Items<'a> {
        Items::from(self.bytes, ITEMS_AT)
    }

    /// The first item equal to `wanted`, comparing every `step`th item.
    #[inline]
    pub(crate) fn find(self, wanted: &[u8], step: usize) -> Option<Spot> {
        self.find_numbered(wanted, step).map(|found| found.1)
    }

    /// The same, with its index among the items. An entry has one or two. An integer is found by
    /// its text.
    #[inline]
    pub(crate) fn find_numbered(self, wanted: &[u8], step: usize) -> Option<(usize, Spot)> {
        if step == 2 {
            self.find_among::<2>(wanted)
        } else if self.has_integers() {
            self.find_among::<1>(Integer::of(wanted)?.item())
        } else {
            self.find_among::<1>(wanted)
        }
    }

    #[inline]
    fn find_among<const STEP: usize>(self, wanted: &[u8]) -> Option<(usize, Spot)> {
        let (mut next, mut number) = (ITEMS_AT, 0);
        while next < self.bytes.len() {
            let spot = spot(self.bytes, next);
            if self.item(spot) == wanted {
                return Some((number, spot));
            }
            next = spot.end;
            for _ in 1..STEP {
                next = self::spot(self.bytes, next).end;
            }
            number += STEP;
        }
        None
    }

    /// The item at a span.
    #[inline]
    pub(crate) fn item(self, spot: Spot) -> &'a [u8] {
        &self.bytes[spot.at..spot.end]
    }

    /// The span of the next item.
    ///
    /// # Panics
    /// If there is no next item.
    #[inline]
    pub(crate) fn behind(self, before: Spot) -> Spot {
        spot(self.bytes, before.end)
    }
}

impl Spot {
    /// The range of the item's bytes in the value.
    pub(crate) fn bytes(self) -> Range<usize> {
        self.at..self.end
    }
}

/// Iterator over the items of a packed collection.
#[derive(Clone)]
pub(crate) struct Items<'a> {
    bytes: &'a [u8],
    next: usize,
}

impl<'a> Items<'a> {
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

    /// The underlying bytes.
    #[inline]
    pub(crate) const fn bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        if self.next == self.bytes.len() {
            return None;
        }
        let spot = spot(self.bytes, self.next);
        self.next = spot.end;
        Some(&self.bytes[spot.at..spot.end])
    }
}

/// The span of the item that begins at `begin`.
#[inline]
fn spot(bytes: &[u8], begin: usize) -> Spot {
    match bytes[begin] {
        LONG => {
            let len = bytes[begin + 1..begin + 5].try_into().expect("4 bytes");
            Spot { begin, at: begin + 5, end: begin + 5 + u32::from_le_bytes(len) as usize }
        }
        len => Spot { begin, at: begin + 1, end: begin + 1 + usize::from(len) },
    }
}

/// The end offset of `count` items that start at `begin` in untrusted bytes; `None` if there are
/// fewer.
pub(crate) fn is_items(bytes: &[u8], begin: usize, count: usize) -> Option<usize> {
    (0..count).try_fold(begin, |next, _| {
        let is_long = *bytes.get(next)? == LONG;
        if is_long && bytes.len() - next < 5 {
            return None;
        }
        Some(spot(bytes, next).end).filter(|end| *end <= bytes.len())
    })
}

/// An item's length prefix, and how many of its 5 bytes are used.
#[inline]
fn prefix_of(item: &[u8]) -> ([u8; 5], usize) {
    let mut prefix = [LONG; 5];
    if item.len() < usize::from(LONG) {
        prefix[0] = item.len() as u8;
        return (prefix, 1);
    }
    prefix[1..].copy_from_slice(&(item.len() as u32).to_le_bytes());
    (prefix, 5)
}

/// The header of a collection without spare bytes.
pub(crate) fn head(count: usize, has_integers: bool) -> [u8; ITEMS_AT] {
    let count = u16::try_from(count)
        .expect("a packed collection has at most ITEMS_MAX items")
        .to_le_bytes();
    [count[0], count[1], 0, if has_integers { (INTEGERS >> 8) as u8 } else { 0 }]
}

/// Appends an item with its length.
#[inline]
pub(crate) fn write_item(out: &mut Vec<u8>, item: &[u8]) {
    let (prefix, len) = prefix_of(item);
    out.extend_from_slice(&prefix[..len]);
    out.extend_from_slice(item);
}

#[inline]
pub(crate) fn half_word(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]))
}

/// A mutable copy of a packed collection, without spare bytes.
pub(crate) struct Packing {
    bytes: Vec<u8>,
}

impl Default for Packing {
    fn default() -> Self {
        Self { bytes: vec![0; ITEMS_AT] }
    }
}

impl Packing {
    /// Begins with the items of `source`, or with none.
    pub(crate) fn begin(&mut self, source: Option<Packed<'_>>) {
        self.bytes.clear();
        match source {
            Some(packed) => packed.write(&mut self.bytes),
            None => self.bytes.resize(ITEMS_AT, 0),
        }
    }

    /// Starts an empty set of integers or of strings.
    pub(crate) fn begin_members(&mut self, has_integers: bool) {
        self.bytes.clear();
        self.bytes.extend_from_slice(&head(0, has_integers));
    }

    /// Starts with the items of `source`, with its patch applied.
    pub(crate) fn begin_folded(&mut self, source: Patched<'_>) {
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

    /// The items as they are now.
    #[inline]
    pub(crate) fn packed(&self) -> Packed<'_> {
        Packed { bytes: &self.bytes }
    }

    /// The items as a record's value.
    pub(crate) fn value(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds an item at the end.
    pub(crate) fn push(&mut self, item: &[u8]) {
        let end = self.bytes.len();
        self.splice(end..end, item);
        self.set_len(self.packed().len() + 1);
    }

    /// Inserts an item at this byte offset.
    pub(crate) fn insert(&mut self, at: usize, item: &[u8]) {
        self.splice(at..at, item);
        self.set_len(self.packed().len() + 1);
    }

    /// Replaces `taken` items, starting at this byte offset, with `items`.
    pub(crate) fn splice_items(&mut self, at: usize, taken: usize, items: &[&[u8]]) {
        let mut rest = Items::from(&self.bytes, at);
        rest.by_ref().take(taken).for_each(drop);
        let (end, len) = (rest.at(), self.packed().len() + items.len() - taken);
        let mut put = Vec::with_capacity(items.iter().map(|item| item.len() + 5).sum());
        items.iter().for_each(|item| write_item(&mut put, item));
        self.bytes.splice(at..end, put);
        self.set_len(len);
    }

    /// Replaces an item.
    pub(crate) fn replace(&mut self, spot: Spot, item: &[u8]) {
        self.splice(spot.begin..spot.end, item);
    }

    /// Removes `count` items, starting at `spot`.
    pub(crate) fn remove(&mut self, spot: Spot, count: usize) {
        let last = (1..count).fold(spot, |spot, _| self.packed().behind(spot));
        self.bytes.drain(spot.begin..last.end);
        self.set_len(self.packed().len() - count);
    }

    fn set_len(&mut self, count: usize) {
        let count = u16::try_from(count).expect("a packed collection has at most ITEMS_MAX items");
        self.bytes[..SPARE_AT].copy_from_slice(&count.to_le_bytes());
    }

    /// Writes an item with its length over a range of bytes.
    fn splice(&mut self, range: Range<usize>, item: &[u8]) {
        let (prefix, prefix_len) = prefix_of(item);
        let prefix = &prefix[..prefix_len];
        let (tail, old_len) = (range.end, self.bytes.len());
        let end = range.start + prefix.len() + item.len();
        self.bytes.resize(old_len.max(old_len - tail + end), 0);
        self.bytes.copy_within(tail..old_len, end);
        self.bytes.truncate(old_len - tail + end);
        self.bytes[range.start..range.start + prefix.len()].copy_from_slice(prefix);
        self.bytes[range.start + prefix.len()..end].copy_from_slice(item);
    }
}

impl Shard {
    /// Stores a packed collection with `expiry` under a key, replacing `old`. If it is no larger
    /// than before, it may use the reserve.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_packed(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        form: Form,
        packing: &mut Packing,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        let len = packing.bytes.len();
        let spare_max = len / SPARE_PART;
        let changed = old.filter(|found| found.form() == form);
        let patch_bytes = changed.map_or(0, |found| self.patch_bytes(found));
        let room = old.map_or(0, |found| self.record(found).value().len()) + patch_bytes;
        let is_like = |found: &Found| found.form() == form && self.expiry(*found) == expiry;
        let room_max = len + (2 * spare_max).min(SPARE_MAX);
        let found = old.filter(|found| is_like(found) && (len..=room_max).contains(&room));
        if let Some(found) = found
            && self.log.change_value(found.offset(), |value| packing.write_into(value))
        {
            self.touch(db, found);
            return Ok(());
        }
        let spare = if self.config.in_place && old.is_some() && len > room { spare_max } else { 0 };
        packing.note_spare(spare);
        let value: &[&[u8]] = &[&packing.bytes, &SPARE[..spare]];
        let id = changed.and_then(|_| self.new_base(len));
        let new =
            NewValue { form, kind: Kind::Packed, tag: form.collection_tag(), expiry, id, value };
        let done = if len <= room {
            self.put_privileged(db, key, old, new)
        } else {
            self.put(db, key, old, new)
        };
        self.stats.folded += u64::from(patch_bytes > 0 && done.is_ok());
        done
    }

    /// Loads the packed collection `old`, with its patch applied, or an empty one for editing.
    pub(crate) fn begin_packing(&self, packing: &mut Packing, old: Option<Found>) {
        let Some(record) = old.map(|found| self.record(found)) else {
            return packing.begin(None);
        };
        let base = Packed::new(record.value());
        match self.patches.get(&self.log, record) {
            Some(patch) => packing.begin_folded(Patched::new(base, patch.value())),
            None => packing.begin(Some(base)),
        }
    }
}

impl Packing {
    /// Writes the items over a record value that is large enough.
    fn write_into(&mut self, value: &mut [u8]) {
        self.note_spare(value.len() - self.bytes.len());
        let (items, spare) = value.split_at_mut(self.bytes.len());
        items.copy_from_slice(&self.bytes);
        spare.fill(0);
    }

    fn note_spare(&mut self, spare: usize) {
        assert!(spare <= SPARE_MAX, "spare bytes are counted in 15 bits");
        let spare = spare | half_word(&self.bytes, SPARE_AT) & INTEGERS;
        self.bytes[SPARE_AT..ITEMS_AT].copy_from_slice(&(spare as u16).to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(packed: Packed<'_>) -> Vec<String> {
        packed.items().map(|item| String::from_utf8_lossy(item).into_owned()).collect()
    }

    #[test]
    fn items_keep_their_order_through_changes() {
        // Items are pushed, replaced by shorter and longer ones across the one-byte length limit,
        // and removed in pairs.
        let mut packing = Packing::default();
        packing.begin(None);
        let long = "x".repeat(300);
        for item in ["a", "1", &long, "2", "", "3"] {
            packing.push(item.as_bytes());
        }
        assert_eq!(texts(packing.packed()), ["a", "1", &long, "2", "", "3"]);
        let spot = packing.packed().find(long.as_bytes(), 2).unwrap();
        packing.replace(spot, b"b");
        let spot = packing.packed().find(b"a", 2).unwrap();
        packing.replace(packing.packed().behind(spot), long.as_bytes());
        assert_eq!(texts(packing.packed()), ["a", &long, "b", "2", "", "3"]);
        packing.remove(packing.packed().find(b"b", 2).unwrap(), 2);
        assert_eq!(texts(packing.packed()), ["a", &long, "", "3"]);
        packing.remove(packing.packed().find(b"", 2).unwrap(), 2);
        packing.remove(packing.packed().find(b"a", 2).unwrap(), 2);
        assert_eq!((packing.packed().len(), texts(packing.packed())), (0, vec![]));
    }

    #[test]
    fn only_every_step_is_searched() {
        // A value that equals a field name is not matched.
        let mut packing = Packing::default();
        packing.begin(None);
        for item in [b"field", b"other", b"other", b"value"] {
            packing.push(item);
        }
        let packed = packing.packed();
        let spot = packed.find(b"other", 2).unwrap();
        assert_eq!(packed.item(packed.behind(spot)), b"value");
        assert_eq!(packed.find(b"value", 2), None);
        assert!(packed.find(b"value", 1).is_some());
    }

    #[test]
    fn only_what_was_packed_is_sound() {
        // Every truncated value, and every change of a length byte, is rejected. Spare bytes are
        // accepted.
        let mut packing = Packing::default();
        packing.begin(None);
        for item in [&b"field"[..], &[7; 300]] {
            packing.push(item);
        }
        let value = packing.bytes.clone();
        assert!(Packed::is_sound(&value, 2) && !Packed::is_sound(&value, 4));
        assert!((0..value.len()).all(|len| !Packed::is_sound(&value[..len], 2)));
        for at in [0, 1, 2, 3, 4, 10, 11, 12, 13, 14] {
            let changed = |by: u8| {
                let mut changed = value.clone();
                changed[at] = changed[at].wrapping_add(by);
                changed
            };
            assert!((1..=255).all(|by| !Packed::is_sound(&changed(by), 2)), "byte {at}");
        }
        let mut spare = vec![0; value.len() + 9];
        packing.write_into(&mut spare);
        assert!(Packed::is_sound(&spare, 2));
        packing.begin(None);
        assert!(!Packed::is_sound(&packing.bytes, 2), "a collection is never empty");
    }

    #[test]
    fn spare_bytes_are_no_items() {
        // A value with spare bytes reads as the items that were written into it.
        let mut packing = Packing::default();
        packing.begin(None);
        packing.push(b"item");
        let mut value = vec![7; 30];
        packing.write_into(&mut value);
        let packed = Packed::new(&value);
        assert_eq!((packed.len(), texts(packed)), (1, vec!["item".to_owned()]));
        packing.begin(Some(packed));
        packing.push(b"two");
        assert_eq!(texts(packing.packed()), ["item", "two"]);
    }
}

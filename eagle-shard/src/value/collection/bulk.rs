//! Lookups and changes of many entries of a packed collection. One pass builds a temporary hash
//! index, in place of one scan for each entry.

use xxhash_rust::xxh3::xxh3_64;

use super::EntryRef;
use crate::value::packed::is_same_item;

/// From so many lookups on, building the index is cheaper than scanning.
pub(super) const BULK_ITEMS_MIN: usize = 10;

/// Entries in insertion order, with an index by item. Its hash has no seed, because collisions make
/// a lookup no slower than the scan that it replaces.
pub(super) struct IndexedEntries<'a> {
    pub(super) entries: Vec<EntryRef<'a>>,
    /// For linear probing: the index of an entry plus 1, or 0.
    slots: Vec<u32>,
}

impl<'a> IndexedEntries<'a> {
    /// An empty index for at most `len_max` entries.
    pub(super) fn new(len_max: usize) -> Self {
        Self {
            entries: Vec::with_capacity(len_max),
            slots: vec![0; (3 * len_max).next_power_of_two()],
        }
    }

    /// Adds an entry. A repeated item keeps its place, and gets the new value.
    #[inline]
    pub(super) fn insert(&mut self, entry: EntryRef<'a>) {
        match self.find(entry.0) {
            Ok(index) => self.entries[index] = entry,
            Err(slot) => {
                self.entries.push(entry);
                self.slots[slot] = self.entries.len() as u32;
            }
        }
    }

    /// The value of an item.
    #[inline]
    pub(super) fn get(&self, item: &[u8]) -> Option<&'a [u8]> {
        self.find(item).ok().map(|index| self.entries[index].1)
    }

    /// The index of an item's entry, or else the free slot for it.
    #[inline]
    fn find(&self, item: &[u8]) -> Result<usize, usize> {
        let mut slot = xxh3_64(item) as usize;
        loop {
            slot &= self.slots.len() - 1;
            let index = (self.slots[slot] as usize).checked_sub(1).ok_or(slot)?;
            if is_same_item(self.entries[index].0, item) {
                return Ok(index);
            }
            slot += 1;
        }
    }
}

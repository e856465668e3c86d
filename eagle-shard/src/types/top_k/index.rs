//! The heap slots of a long list by fingerprint, as a derived form ([`crate::value::derived`]).

use hashbrown::HashTable;

/// The used slots, each with its fingerprint.
pub(super) struct HeapIndex(HashTable<(u32, u32)>);

impl HeapIndex {
    /// A shorter heap is scanned.
    pub(super) const K_MIN: u64 = 65;

    pub(super) fn new(k: u64) -> Self {
        Self(HashTable::with_capacity(k as usize))
    }

    /// The approximate memory for a heap of this size.
    pub(super) const fn bytes(k: u64) -> usize {
        24 * k as usize
    }

    pub(super) fn slots(&self, fingerprint: u32) -> impl Iterator<Item = usize> {
        let entries = self.0.iter_hash(hash(fingerprint));
        entries.filter(move |entry| entry.0 == fingerprint).map(|entry| entry.1 as usize)
    }

    pub(super) fn insert(&mut self, fingerprint: u32, slot: usize) {
        self.0.insert_unique(hash(fingerprint), (fingerprint, slot as u32), |entry| hash(entry.0));
    }

    pub(super) fn remove(&mut self, fingerprint: u32, slot: usize) {
        let wanted = (fingerprint, slot as u32);
        if let Ok(entry) = self.0.find_entry(hash(fingerprint), |entry| *entry == wanted) {
            entry.remove();
        }
    }
}

/// The table uses both ends of a hash.
fn hash(fingerprint: u32) -> u64 {
    u64::from(fingerprint) << 32 | u64::from(fingerprint)
}

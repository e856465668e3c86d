//! An insertion-ordered set of byte strings, for the results of set operations.
//!
//! ```text
//!  table: hash ─▶ number      members: begin, end ─▶ bytes │ one │ two │ three │
//! ```
//!
//! All bytes share one buffer, so a million members do not need a million allocations. Members
//! added with [`MemberSet::push`] are not entered in the hash table.

use std::{
    hash::{BuildHasher, Hasher},
    ops::Range,
};

use ahash::RandomState;
use hashbrown::{HashTable, hash_table::Entry};

use crate::value::packed::is_same_item;

/// Byte strings in one buffer.
#[derive(Default)]
pub(in crate::command) struct ItemList {
    bytes: Vec<u8>,
    /// The position of each item in `bytes`.
    spans: Vec<Range<usize>>,
}

impl ItemList {
    pub(in crate::command) fn with_capacity(items: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(items * size_of::<u64>()),
            spans: Vec::with_capacity(items),
        }
    }

    #[inline]
    pub(in crate::command) fn len(&self) -> usize {
        self.spans.len()
    }

    #[inline]
    pub(in crate::command) fn get(&self, index: usize) -> &[u8] {
        &self.bytes[self.spans[index].clone()]
    }

    pub(in crate::command) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.spans.iter().map(|span| &self.bytes[span.clone()])
    }

    #[inline]
    pub(in crate::command) fn push(&mut self, item: &[u8]) {
        self.push_joined([item]);
    }

    /// Adds one item that consists of these parts.
    #[inline]
    pub(in crate::command) fn push_joined<const N: usize>(&mut self, parts: [&[u8]; N]) {
        let begin = self.bytes.len();
        for part in parts {
            if !part.is_empty() {
                self.bytes.extend_from_slice(part);
            }
        }
        self.spans.push(begin..self.bytes.len());
    }

    pub(in crate::command) fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }
}

/// Distinct members in insertion order.
pub(in crate::command) struct MemberSet {
    members: ItemList,
    table: HashTable<u32>,
    hasher: RandomState,
}

impl Default for MemberSet {
    fn default() -> Self {
        Self::new(0)
    }
}

impl MemberSet {
    /// An empty set. The hash seed must be unknown to clients.
    pub(in crate::command) fn new(seed: u64) -> Self {
        Self {
            members: ItemList::default(),
            table: HashTable::new(),
            hasher: RandomState::with_seeds(seed, !seed, seed.rotate_left(32), 7),
        }
    }

    /// Prepares an empty set for this many calls of [`Self::insert`].
    pub(in crate::command) fn reserve(&mut self, members: usize) {
        debug_assert!(self.members.spans.is_empty(), "nothing must be rehashed");
        self.table = HashTable::with_capacity(members);
        self.members = ItemList::with_capacity(members);
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.members.iter()
    }

    /// Adds a member that is known to be new, and will not be looked up.
    #[inline]
    pub(super) fn push(&mut self, member: &[u8]) {
        self.members.push(member);
    }

    /// Adds a member unless it is present. Returns its index.
    #[inline]
    pub(in crate::command) fn insert(&mut self, member: &[u8]) -> usize {
        let Self { members, table, hasher } = self;
        let at = |number: &u32| members.get(*number as usize);
        let is_same = |number: &u32| is_same_item(at(number), member);
        match table.entry(hash(hasher, member), is_same, |number| hash(hasher, at(number))) {
            Entry::Occupied(entry) => *entry.get() as usize,
            Entry::Vacant(entry) => {
                entry.insert(u32::try_from(members.len()).expect("a shard has fewer records"));
                members.push(member);
                members.len() - 1
            }
        }
    }

    /// Whether a member was inserted.
    pub(super) fn contains(&self, member: &[u8]) -> bool {
        let is_same = |number: &u32| is_same_item(self.members.get(*number as usize), member);
        self.table.find(hash(&self.hasher, member), is_same).is_some()
    }

    pub(in crate::command) fn into_list(self) -> ItemList {
        self.members
    }
}

/// Saves the round that `hash_one` spends on the length, which `write` mixes in anyway.
#[inline(always)]
fn hash(state: &RandomState, member: &[u8]) -> u64 {
    let mut hasher = state.build_hasher();
    hasher.write(member);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_distinct_and_in_insertion_order() {
        // A repeated member keeps its first position.
        let mut members = MemberSet::new(1);
        for member in ["b", "a", "", "b", "a"] {
            members.insert(member.as_bytes());
        }
        assert_eq!(members.iter().collect::<Vec<_>>(), [&b"b"[..], b"a", b""]);
        assert!(!members.contains(b"none") && members.contains(b"") && members.len() == 3);
    }
}

//! An insertion-ordered set of byte strings, for the results of set operations.
//!
//! ```text
//!  table: hash ─▶ number      members: begin, length ─▶ bytes │ one │ two │ three │
//! ```
//!
//! All bytes share one buffer, so a million members do not need a million allocations. Members
//! added with [`MemberSet::push`] are not entered in the hash table.

use ahash::RandomState;
use hashbrown::HashTable;

/// Distinct members in insertion order.
pub(super) struct MemberSet {
    bytes: Vec<u8>,
    /// The position of each member in `bytes`.
    members: Vec<MemberSpan>,
    table: HashTable<u32>,
    hasher: RandomState,
}

#[derive(Clone, Copy)]
struct MemberSpan {
    begin: usize,
    len: usize,
}

impl Default for MemberSet {
    fn default() -> Self {
        Self::new(0)
    }
}

impl MemberSet {
    /// An empty set. The hash seed must be unknown to clients.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            bytes: Vec::new(),
            members: Vec::new(),
            table: HashTable::new(),
            hasher: RandomState::with_seeds(seed, !seed, seed.rotate_left(32), 7),
        }
    }

    /// Prepares an empty set for this many calls of [`Self::insert`].
    pub(super) fn reserve(&mut self, members: usize) {
        debug_assert!(self.members.is_empty(), "nothing must be rehashed");
        self.table = HashTable::with_capacity(members);
        self.members.reserve(members);
        self.bytes.reserve(members * size_of::<u64>());
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.members.iter().map(|span| &self.bytes[span.begin..span.begin + span.len])
    }

    /// Adds a member that is known to be new, and will not be looked up.
    pub(super) fn push(&mut self, member: &[u8]) {
        self.members.push(MemberSpan { begin: self.bytes.len(), len: member.len() });
        self.bytes.extend_from_slice(member);
    }

    /// Adds a member unless it is present.
    pub(super) fn insert(&mut self, member: &[u8]) {
        let hash = self.hasher.hash_one(member);
        let (bytes, members, hasher) = (&self.bytes, &self.members, &self.hasher);
        let at = |number: &u32| member_bytes(bytes, members, *number);
        if self.table.find(hash, |number| at(number) == member).is_some() {
            return;
        }
        let number = u32::try_from(members.len()).expect("a shard has fewer records");
        self.table.insert_unique(hash, number, |number| hasher.hash_one(at(number)));
        self.push(member);
    }

    /// Whether a member was inserted.
    pub(super) fn contains(&self, member: &[u8]) -> bool {
        let hash = self.hasher.hash_one(member);
        self.table
            .find(hash, |number| member_bytes(&self.bytes, &self.members, *number) == member)
            .is_some()
    }
}

fn member_bytes<'d>(bytes: &'d [u8], members: &[MemberSpan], number: u32) -> &'d [u8] {
    let span = members[number as usize];
    &bytes[span.begin..span.begin + span.len]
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
